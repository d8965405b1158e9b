The alarm ``member_silent`` reports a member that has not answered for a minute, and ``unencrypted_member`` one that stays unencrypted among encrypted ones.
