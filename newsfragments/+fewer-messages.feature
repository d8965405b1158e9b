Nodes exchange fewer messages when linearizable reads and writes are mixed, and a follower needs less CPU time for each response.
