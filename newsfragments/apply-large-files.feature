``raftkv apply`` accepts 1,023 changes with the default limits, instead of 127, once the nodes are upgraded.
