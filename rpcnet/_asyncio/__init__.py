"""The border between Trio and asyncio. Imported only by programs that use asyncio."""
