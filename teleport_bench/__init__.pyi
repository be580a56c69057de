"""The public names, each with its module."""

from teleport_bench.algorithms import Algorithm as Algorithm
from teleport_bench.algorithms import Round as Round
from teleport_bench.analysis.simulate import simulate as simulate
from teleport_bench.api import run_suite as run_suite
from teleport_bench.compressors import Compressor as Compressor
from teleport_bench.conditions.network import Network as Network
from teleport_bench.core.errors import TeleportWarning as TeleportWarning
from teleport_bench.core.errors import UserError as UserError
from teleport_bench.core.registry import ALGORITHMS as ALGORITHMS
from teleport_bench.core.registry import COMPRESSORS as COMPRESSORS
from teleport_bench.core.registry import DATA as DATA
from teleport_bench.core.registry import LOSSES as LOSSES
from teleport_bench.core.registry import MIXINGS as MIXINGS
from teleport_bench.core.registry import MODELS as MODELS
from teleport_bench.core.registry import OPTIMIZERS as OPTIMIZERS
from teleport_bench.core.registry import PARTITIONS as PARTITIONS
from teleport_bench.core.registry import PROBLEMS as PROBLEMS
from teleport_bench.core.registry import SCHEDULES as SCHEDULES
from teleport_bench.core.registry import TOPOLOGIES as TOPOLOGIES
from teleport_bench.core.registry import load_plugin as load_plugin
from teleport_bench.data import Dataset as Dataset
from teleport_bench.distributed.node import Node as Node
from teleport_bench.execution.callbacks import Callback as Callback
from teleport_bench.execution.kept import load_state_dict as load_state_dict
from teleport_bench.execution.kept import save_models as save_models
from teleport_bench.execution.loggers import MLflow as MLflow
from teleport_bench.execution.loggers import TensorBoard as TensorBoard
from teleport_bench.execution.loggers import WandB as WandB
from teleport_bench.execution.runs import run as run
from teleport_bench.execution.runs import run_fleet as run_fleet
from teleport_bench.mixing import MixingRule as MixingRule
from teleport_bench.optimizers import Optimizer as Optimizer
from teleport_bench.problems import FleetProblem as FleetProblem
from teleport_bench.problems import Problem as Problem
from teleport_bench.problems.from_module import from_module as from_module
from teleport_bench.problems.losses import metric as metric
from teleport_bench.record import Record as Record
from teleport_bench.record.schema import to_frame as to_frame
from teleport_bench.report.loaded_results import LoadedResults as LoadedResults
from teleport_bench.report.loaded_results import load_results as load_results
from teleport_bench.spec import RunSpec as RunSpec
from teleport_bench.suite import Suite as Suite
from teleport_bench.topologies import Topology as Topology
from teleport_bench.topologies import topology as topology

__version__: str
