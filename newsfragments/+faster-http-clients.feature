The Python clients, their requests on a node, and simultaneous puts over HTTP take less CPU time.
