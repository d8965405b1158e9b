"""What the user calls: the methods and the objects that they return, written once for all flavours.

A method checks its arguments, and then starts an operation or a recipe. The flavours only decide how the caller waits.
"""
