"""Every module of PyTorch's module_db trains on the default route, as in a plain loop."""

from harness import main
from module_db_test import train_modules

ON_HOOKS = {
    # Some of their samples read a tensor's value: momentum=None, lengths, or checks of the input.
    *("BatchNorm1d", "BatchNorm2d", "BatchNorm3d", "CTCLoss", "GaussianNLLLoss"),
    *("Transformer", "TransformerEncoder"),
    "LinearCrossEntropyLoss",  # its chunked form is an autograd.Function
    *("RNN", "GRU", "LSTM"),  # they keep a list of their weights up to date in forward
}


def every_module_has_the_losses_and_weights_of_pytorch(case):
    routes = train_modules(case)
    on_hooks = {name for name, route in routes.items() if route == "hooks"}
    assert len(routes) > 100 and on_hooks <= ON_HOOKS, on_hooks - ON_HOOKS


if __name__ == "__main__":
    main(every_module_has_the_losses_and_weights_of_pytorch)
