"""The compiled route: torch.export turns a module into a graph for our compiler."""
