All Python clients have ``put_many``, ``get_many``, ``export_lines`` and ``import_lines``, which report their progress. ``POST /v1/get`` reads up to 1,000 keys in one request.
