Commands that people guess, such as ``raftkv backup``, ``auth enable`` and ``token revoke``, suggest the right one.
