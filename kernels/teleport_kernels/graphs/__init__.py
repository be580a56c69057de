"""The graphs that have names, as the matrices of a period. The simulator uses them too."""
