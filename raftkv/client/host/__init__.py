"""The program around a client: its process and forks, its reactor, and its hook for calls."""
