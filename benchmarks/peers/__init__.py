"""The servers and clients that the benchmarks compare, each a program of its own."""
