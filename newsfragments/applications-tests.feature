**The pytest fixture** ``raftkv_env`` points ``from_env()``, and the commands that a test starts, at the test's own nodes. For a
client that is created at import, as in Django, set pytest's option ``raftkv_session = true``. Other test runners use
``cluster.environment()``.
