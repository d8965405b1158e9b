**Tracing.** The clients' hook ``on_call`` gets the operation, node, attempts, duration and error of each call.
