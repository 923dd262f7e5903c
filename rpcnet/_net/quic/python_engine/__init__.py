"""The QUIC engine in Python: everything that knows aioquic."""
