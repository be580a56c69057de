"""The parts of `Nodes`, `GossipSGD` and `as_rows`: torch modules as views of flat rows."""
