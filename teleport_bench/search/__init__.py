"""How tuning chooses its trials. It knows no file and no record.

A `Strategy` yields races between `Trial`s and receives their rankings. `analysis/tune.py` turns
these races into runs. To add a strategy, see `strategies.py`.

- keys.py, space.py: what a suite asks for
- strategy.py, races.py, choice.py, margin.py: what all strategies share
- grid.py, box.py, climb.py, active_nodes.py: the strategies
"""
