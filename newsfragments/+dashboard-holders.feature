The dashboard's page Locks has a search by prefix, and a list by holder.
