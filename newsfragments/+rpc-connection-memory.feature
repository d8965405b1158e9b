An idle connection to the RPC port takes 7 KiB of memory instead of 56 KiB.
