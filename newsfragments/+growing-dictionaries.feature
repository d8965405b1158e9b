A store that grows to millions of keys no longer pauses when its dictionary doubles.
