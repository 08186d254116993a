"""Programs without a fault, and the libraries of all programs."""
