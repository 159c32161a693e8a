"""Put this folder on PYTHONPATH to make `import torchvision` load the reference installation."""

import importlib
import sys
from pathlib import Path

_HERE = Path(__file__).parent
sys.path[:] = [*(entry for entry in sys.path if Path(entry) != _HERE), str(_HERE.parents[1])]
importlib.import_module("helpers.reference_packages").import_references()
del sys.modules[__name__]
importlib.import_module(__name__)
