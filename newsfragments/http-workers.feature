The setting ``httpWorkers`` lets a node use more cores: worker processes take over the sockets and TLS of the HTTP port, and the parsing and JSON of requests for single keys.
