"""The Lion optimizer (arXiv 2302.06675).

Lion is implemented here because PyTorch does not include it and DeepSpeed's implementations require
a compiler.
"""

from __future__ import annotations

import torch
from torch.optim.optimizer import ParamsT


class Lion(torch.optim.Optimizer):
    """Updates each weight by the sign of its interpolated momentum, with decoupled weight decay.

    The default hyperparameters match DeepSpeed's.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__(params, {"lr": lr, "betas": betas, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]  # noqa: ARG002
        """Apply one update (algorithm 2 of the paper)."""
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            for weight in group["params"]:
                if weight.grad is None:
                    continue
                state = self.state[weight]
                if not state:
                    state["exp_avg"] = torch.zeros_like(weight)
                direction = state["exp_avg"].lerp(weight.grad, 1 - beta1).sign_()
                weight.mul_(1 - group["lr"] * group["weight_decay"])
                weight.sub_(direction, alpha=group["lr"])
                state["exp_avg"].lerp_(weight.grad, 1 - beta2)
