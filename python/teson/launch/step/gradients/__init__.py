"""Takes the gradients of microbatches to the lanes, and their sum back to `.grad`."""
