The dashboard shows the last value of a deleted key, and a user with the right to write can bring it back, without its old lease. After a delete, the page stays at the key.
