"""What an annotation means: its form, its fields and its constraints."""
