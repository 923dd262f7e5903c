"""The unsupervised tasks that help a node find its cluster: joining through seeds, and saving known nodes."""
