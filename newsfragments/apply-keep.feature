``raftkv apply --keep`` deploys the other keys of a file, and leaves a key that an operator has changed, such as an emergency switch. ``--json`` lists such keys in ``kept``.
