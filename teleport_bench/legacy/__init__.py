"""The rules by which earlier releases turned a suite into runs. Stored results keep them."""
