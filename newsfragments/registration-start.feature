The result of ``register`` and ``register_service`` has ``start()`` and ``stop()``, for Twisted's services and gunicorn's hooks.
