``deploy/`` has alert rules for Prometheus and a dashboard for Grafana. ``/metrics`` includes the size and free space of the disk.
