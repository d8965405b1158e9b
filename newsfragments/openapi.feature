``GET /openapi.json`` describes the HTTP API in OpenAPI 3.1.
