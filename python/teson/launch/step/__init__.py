"""Training steps and other rounds, and the script's position among them."""
