"""A farm that transcodes videos with ffmpeg, in two stages and without a shared disk."""
