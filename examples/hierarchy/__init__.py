"""Regions with leaders, which form a cluster of their own; README.md describes the example."""

REGIONS = ("eu", "us")
"""The regions that are started together on one machine."""
NODES = (1, 2, 3)
"""The numbers of the nodes in each region."""
PORT = 7950
"""The first UDP port in use."""


def address_at_home(port: int, region: str, number: int) -> str:
    """Return the address of a node in the cluster of its region."""
    index = len(NODES) * REGIONS.index(region) + number - 1
    return f"127.0.0.1:{port + 2 * index}"  # The odd offsets are for `address_abroad`.


def address_abroad(port: int, region: str, number: int) -> str:
    """Return the address of a node in the cluster of the leaders, which it uses while it leads."""
    host, _, home_port = address_at_home(port, region, number).rpartition(":")
    return f"{host}:{int(home_port) + 1}"
