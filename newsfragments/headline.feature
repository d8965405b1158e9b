The dashboard's headline says "Tolerates one failure" or "One more failure stops the cluster". Administrators see when a value
was written and by whom, and Enter leads from the search to its results.
