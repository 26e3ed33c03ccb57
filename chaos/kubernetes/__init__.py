"""A real Kubernetes on this machine, and the Helm chart under writes and faults on it."""
