"""The keywords of some texts, computed in two stages that read and write files."""
