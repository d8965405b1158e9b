A node accepts 100,000 watches by default, of which 10,000 may have a connection of their own (``limits.maxHTTPWatchers``). A ``limits.maxWatchers`` that you have set still bounds all.
