``${NAME}`` in any value of the configuration is an environment variable, so all nodes can share one file.
