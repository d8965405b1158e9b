The dashboard finds keys by any part of their name, shows the difference between two versions of a value, and colours JSON.
