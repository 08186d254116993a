"""What strangers get from each kind of cluster."""
