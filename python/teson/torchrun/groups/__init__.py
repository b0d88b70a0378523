"""The hooks for torchft's replica groups, which `teson torchrun --replicas` runs."""
