"""Times one Llama under Tesón and its peers, for `teson devices --bench` and `make bench-gpu`."""
