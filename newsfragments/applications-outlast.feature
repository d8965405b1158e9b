**Applications outlast what an operator can repair.** ``lead``, ``observe``, and ``campaign`` without ``wait`` continue after a
full cluster, a quota, a missing role or a replaced token, as ``register`` and ``cache`` do. They log the cause once, and pause.
Wrong credentials still fail at the start.
