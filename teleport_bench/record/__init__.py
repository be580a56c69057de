"""Records of runs, and the folders that store them.

- schema.py: the record of one run; read this first
- store.py, records.py: the folder of a suite
- checkpoint.py: runs that have not ended
- provenance.py, corrections.py: what made a record, and what has been corrected since
- validity.py, own_components.py: whether a stored result still answers the question
"""

from teleport_bench.record.records import Records
from teleport_bench.record.schema import Record, Status
from teleport_bench.record.store import Store

__all__ = ["Record", "Records", "Status", "Store"]
