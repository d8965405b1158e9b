``election.lead(work)`` needs no value. Like ``run``, it then publishes the name of the host.
