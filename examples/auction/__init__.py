"""Auctions that end on time and lose no bid, whichever nodes are killed."""
