"""Calls the GPU kernels of teson/cuda from PyTorch code."""
