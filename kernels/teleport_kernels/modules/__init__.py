"""The parts of `GossipSGD` and `as_rows`: the tensors of torch modules as views of flat rows."""
