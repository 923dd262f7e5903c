"""Simulations in virtual time: of the membership protocol, and of the network below whole nodes."""
