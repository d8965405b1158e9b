A quota that is more than 90 % used fires the warning ``RaftkvQuotaNearlyFull``, and ``raftkv doctor`` names it. The Grafana page shows the use of quotas, and the age of the last backup.
