"""The protocol that keeps the value of a key open in one process of the cluster. Begin with ``machine.py``."""
