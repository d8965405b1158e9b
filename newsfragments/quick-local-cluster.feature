A ``LocalCluster`` of several nodes starts and stops without waiting for election timeouts, and so do the fixtures that use it. Its first leader is usually the first node.
