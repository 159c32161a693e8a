"""The names that `demo_t2v` itself exports."""

import sys

import demo_t2v
from demo_t2v import DemoPipeline, pipeline
from helpers.program import run


def test_short_import_gives_the_pipeline():
    assert DemoPipeline is pipeline.DemoPipeline
    assert not hasattr(demo_t2v, "DemoPipe")


def test_importing_the_package_does_not_import_torch(tmp_path):
    code = "import sys; from demo_t2v import *; from demo_t2v import __version__; "
    done = run(tmp_path, "-c", code + "print('torch' in sys.modules)", command=(sys.executable,))
    assert done.stdout == "False\n", done.stderr
