``update_many(keys, function)`` changes several keys in one transaction, and repeats the function after a conflict.
