"""What needs several nodes, faults, TLS, jobs or a real etcd."""
