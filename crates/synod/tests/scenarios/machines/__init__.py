"""Setting up and operating machines."""
