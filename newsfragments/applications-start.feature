**A worker can start without a leader.** ``client.cache(prefix, start_within=2, fallback={...})`` starts with a node's stale
copy or with your values, and catches up in the background; ``is_current`` says whether it has. ``register`` and
``register_service`` take ``start_within`` too.
