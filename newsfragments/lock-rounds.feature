A free lock or election of etcd's service needs no read round, and neither does the hand-over of a lock to a client that waits at the leader. Both are faster.
