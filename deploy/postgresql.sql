-- Runs once, when PostgreSQL starts with an empty volume. Each program can use only its own databases.
\set temporal_password `cat /run/secrets/temporal_password`
\set audit_password `sed -E 's|.*:([^:]*)@.*|\1|' /run/secrets/COUNTERMAND_AUDIT_DATABASE`

CREATE ROLE temporal LOGIN PASSWORD :'temporal_password';
CREATE DATABASE temporal OWNER temporal;
CREATE DATABASE temporal_visibility OWNER temporal;

CREATE ROLE countermand LOGIN PASSWORD :'audit_password';
CREATE DATABASE audit OWNER countermand;
CREATE DATABASE audit_salts OWNER countermand;

REVOKE CONNECT ON DATABASE temporal, temporal_visibility, audit, audit_salts FROM PUBLIC;
