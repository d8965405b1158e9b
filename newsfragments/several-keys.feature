`POST /v1/get` reads up to 1,000 keys in one request.
