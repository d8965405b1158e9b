A second distribution, ``raftkv-client``, has the HTTP clients and needs only h11 and orjson: ``pip install ./deploy/raftkv-client``.
