"""What Kubernetes does to a cluster, as soon as the chart's probes and its disruption budget allow, and without any admin."""
