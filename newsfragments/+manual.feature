The manual has a page on concepts, a checklist for production, and a table of releases and feature levels.
