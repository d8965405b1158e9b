**All machines can be replaced at once.** With ``discovery.voters``, a tool may start a whole new set, wait until it is ready,
and stop the old machines at any pace; with 0.5.0, that lost the majority. Until they stop, the old nodes are listed as
``standby``. If you stop the new nodes cleanly instead, they return their votes.
