A start computes the digest of its snapshot once instead of twice, which saves CPU time with a large state.
