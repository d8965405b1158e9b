``raftkv doctor`` warns if more voters and standbys run than ``discovery.voters`` states, since a replacement would take their votes.
Its exit status stays 0. ``/v1/status`` has the setting as ``discovery_voters``, and a stopping node logs that it has given up its vote.
