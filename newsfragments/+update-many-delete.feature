``update_many`` deletes a key if its function returns ``raftkv.client.DELETE`` for it. So a key can move atomically.
