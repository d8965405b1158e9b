"""Rules that hold on every port, and on every path of a request."""
