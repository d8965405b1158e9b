The clients take a hook ``on_call``, which gets the operation, node, attempts, duration and error of each call. The manual has an example for OpenTelemetry.
