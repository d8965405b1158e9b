"""A rehearsal of daily operation: three real nodes, paced clients, and an operator who follows the manual.

``python -m tests.tools.rehearsal --help`` has the options. To add a subject:

- an operator's action is a function with ``@action`` in ``actions.py``;
- a client or a continuous check is a function with ``@background`` in ``clients.py`` or ``monitors.py``;
- another client library is a class in ``connections.py``, which then writes, watches and holds locks like the others;
- with accounts, what a tenant can use up belongs in ``greedy_tenant.py``, and a credential in ``modest_tenant.py``;
- a property of the cluster that the seed draws is a field of ``Setup`` in ``cluster_setup.py``;
- a row of the table is a name from ``counted``;
- a check gets a planted bug in ``tests/unit/test_rehearsal_bugs.py``.
"""
