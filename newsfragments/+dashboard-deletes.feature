From a folder or the list of all keys, the dashboard goes back through all deletes in the history, and shows the undo of each. A long search can be continued.
