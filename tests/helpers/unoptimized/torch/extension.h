// DeepSpeed's CPU operators need only tensors and pybind11, not the rest of the C++ frontend.
#pragma once
#include <torch/types.h>
#include <torch/csrc/utils/pybind.h>
